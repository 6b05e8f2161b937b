import{e as o}from"./chunk-N2MMZLWC.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
