import{e as o}from"./chunk-Y44T4JXT.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
