import{e as o}from"./chunk-V75FT3IB.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
